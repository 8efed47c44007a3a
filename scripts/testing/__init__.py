"""The modules of scripts/test."""
