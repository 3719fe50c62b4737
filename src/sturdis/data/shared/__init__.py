"""Code shared by `restore`, `copy`, `migrate` and `repair`, which do not import each other."""
