"""The first day's page shows what `make ansible` writes; tests/rollout runs its commands."""

from support.documents import pages


def test_the_page_shows_the_example_inventory() -> None:
    example = (pages.ROOT / "deploy/ansible/inventory.example.yml").read_text()
    shown = example.removeprefix("---\n")
    assert f"```yaml\n{shown}```" in pages.read("deploy/first-day")
