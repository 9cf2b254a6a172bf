"""Reading YAML, and turning validation errors into messages. Independent of the GalaRun model."""
