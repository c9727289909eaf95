"""The end-to-end tests of `make test`. CI also runs them on the compiled build and the installed wheel."""
