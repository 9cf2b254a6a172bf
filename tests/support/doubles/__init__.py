"""Test doubles: a network and simulators in virtual time, with scripted faults. The benchmarks use them too."""
