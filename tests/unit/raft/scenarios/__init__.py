"""Scripts for the pure Raft core, each with the transcript of its results.

Each `.txt` file in `quorum`, `membership` and `interaction` is a scenario: a title that names the rule, then
commands after `>`, each followed by its indented transcript. `python -m tests.unit.raft.scenarios` compares
the transcripts, and `--rewrite` updates them. Review the diff before you commit it.
"""
