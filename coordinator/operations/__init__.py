"""The requests and repairs that change transactions outside their normal execution."""
