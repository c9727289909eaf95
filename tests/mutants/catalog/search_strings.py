"""Bugs in sorting and grouping by tags and texts."""

from raftkv.server.search import commands, documents, pieces, rows
from tests.mutants.mutant import Mutant, edited, returning

_STRINGS = "unit/server/search/test_strings.py"

MUTANTS = (
    Mutant(
        "strings_get_order_rows_under_an_older_leader",
        returning(commands, "has_cluster_version", True),
        killed_by=f"{_STRINGS}::test_strings_get_order_rows_only_from_cluster_version_3_on",
    ),
    Mutant(
        "long_strings_are_sorted_by_their_starts",
        returning(rows, "is_cut_off", False),
        killed_by=f"{_STRINGS}::test_long_strings_that_begin_alike_are_sorted_by_their_ends",
    ),
    Mutant(
        "piece_of_a_text_loses_its_order_rows",
        edited(pieces._with_texts, "stored[0] if stored else None", "None"),
        killed_by=f"{_STRINGS}::test_order_rows_follow_a_text_that_is_indexed_in_pieces",
    ),
    Mutant(
        "json_array_is_loaded_as_its_first_tag",
        edited(documents._extract, "document.values += non_strings", "pass"),
        killed_by=f"{_STRINGS}::test_json_tags_come_from_the_index_only_if_they_are_strings",
    ),
)
