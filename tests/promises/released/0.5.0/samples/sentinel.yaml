topology: sentinel
