"""Tests of the programs that check histories."""
