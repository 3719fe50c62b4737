"""The stored objects and the records of losses and restores that both modes share."""
