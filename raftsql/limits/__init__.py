"""What clients may cost: one budget before they log in, and one quota per user afterward."""
