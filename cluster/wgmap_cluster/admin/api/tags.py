"""Tags in requests: their field types, and the edits to the tags of a peer or group."""

import re
from typing import Annotated, TypeAlias

from msgspec.structs import replace
from pydantic import AfterValidator, Field

from wgmap.config import Section
from wgmap.errors import ConfigError
from wgmap_cluster.state.peer_spec import MAX_TAGS, TAG_PATTERN, PeerSpec, check_tag_keys, tag_key


def _check_tag(tag: str) -> str:
    if not re.fullmatch(TAG_PATTERN, tag):
        raise ValueError(
            f"{tag!r:.140} is not WORD or KEY=VALUE; each part has 1 to 63 letters, digits,"
            " '_', '.' or '-', and begins with a letter or digit"
        )
    return tag


def _check_tags(tags: tuple[str, ...]) -> tuple[str, ...]:
    if len(tags) > MAX_TAGS:
        raise ValueError(f"{len(tags)} tags are too many; the limit is {MAX_TAGS}")
    check_tag_keys(tags)
    return tags


# The validators explain their errors better than pydantic's own constraints would.
Tag: TypeAlias = Annotated[
    str, AfterValidator(_check_tag), Field(json_schema_extra={"pattern": f"^{TAG_PATTERN}$"})
]
Tags: TypeAlias = Annotated[
    tuple[Tag, ...], AfterValidator(_check_tags), Field(json_schema_extra={"maxItems": MAX_TAGS})
]
TagFilter: TypeAlias = Annotated[
    tuple[Tag, ...],
    Field(
        max_length=MAX_TAGS,
        description="Only peers with all of these tags. A bare KEY also matches KEY=VALUE.",
    ),
]


class TagChange(Section):
    """An edit of tags, in this order: `tags` replaces all, then `remove_tags`, then `add_tags`.

    Removing KEY also removes KEY=VALUE. An added tag replaces any tag with the same key.
    """

    tags: Tags | None = None
    add_tags: Tags | None = None
    remove_tags: Annotated[tuple[Tag, ...], Field(max_length=MAX_TAGS)] | None = None

    def retag(self, spec: PeerSpec) -> PeerSpec:
        """Return ``spec`` with the changed tags. Raises ConfigError if they are too many."""
        current = spec.tags if self.tags is None else self.tags
        added = self.add_tags or ()
        removed = {*(self.remove_tags or ()), *map(tag_key, added)}
        kept = (tag for tag in current if removed.isdisjoint((tag, tag_key(tag))))
        tags = sorted({*kept, *added})
        if len(tags) > MAX_TAGS:
            raise ConfigError(f"add_tags: {len(tags)} tags are too many; the limit is {MAX_TAGS}")
        return replace(spec, tags=tuple(tags))
