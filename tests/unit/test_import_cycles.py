"""The product has no import cycle, not even through an import inside a function."""

from graphlib import TopologicalSorter

import grimp


def test_no_modules_of_the_product_import_each_other_in_a_cycle() -> None:
    graph = grimp.build_graph("wgmap", "wgmap_agent", "wgmap_cluster", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert imports["wgmap_cluster.cli.main"]
    TopologicalSorter(imports).prepare()  # Its CycleError lists the modules of a cycle.
