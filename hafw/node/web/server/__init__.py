"""The daemon hafw-webd. No other process imports this package, or Tornado."""
