"""Runs a chaos test: setup, fault schedule and final reads."""
