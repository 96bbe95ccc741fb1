"""SQL text and values: classifies statements, converts values and translates dumps."""
