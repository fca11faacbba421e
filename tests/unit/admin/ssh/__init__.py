"""Tests of hamail/admin/ssh."""
