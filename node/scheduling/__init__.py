"""Delayed, scheduled and half messages: records that are stored now and appended later."""
