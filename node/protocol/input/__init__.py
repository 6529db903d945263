"""Validation rules and id generation for new transactions."""
