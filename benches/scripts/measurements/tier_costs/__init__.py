"""What the tier costs a server with many small streams."""
