"""The offline check of the rows that the Redis server stores."""
