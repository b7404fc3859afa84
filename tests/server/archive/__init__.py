"""Tests of quorumlog_server.archive: the continuous backup."""
