"""The handlers of the routes, and the state and parameters that they share."""
