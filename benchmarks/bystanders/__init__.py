"""What one caller's heavy work costs the others."""
