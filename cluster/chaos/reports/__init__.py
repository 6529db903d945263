"""Presents a history and its verdict, in the terminal and as an HTML file."""
