"""Tests of hamail/admin/sync."""
