"""`advise`: a server's headroom for its workload, and how to scale when that runs out."""
