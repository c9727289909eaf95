"""Tests of the wheel, the containers, the alerts and the documentation."""
