"""Small tools that several layers use, and that know nothing about databases or clusters."""
