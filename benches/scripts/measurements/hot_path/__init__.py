"""The measurements of what an append costs, and of how appends behave under overload."""
