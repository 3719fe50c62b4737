"""`doctor`: what is wrong with a deployment, why, and what mends it."""
