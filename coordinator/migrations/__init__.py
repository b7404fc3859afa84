"""The code that reads only old stored forms."""
