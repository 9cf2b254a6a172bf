"""Figures of the report on an experiment."""
