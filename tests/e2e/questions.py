"""A question that the demo model can answer, and the fact that it asks for."""

QUESTION, FACT = "What is the capital of Norway?", "Oslo"
