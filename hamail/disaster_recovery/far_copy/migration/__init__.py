"""Takes a far copy of hamail 0.5.0, which dsync has made, into the history, and gives it back to that version.

The far server records its tree as inherited states (`own_tree`), and the main site's states replace them. `judge`
holds each one that may have mail which the main site lacks, `comparison` finds out whether it has, and `progress`
drives that. `installation` is the far server's part when hamail is upgraded, downgraded or removed.
"""
