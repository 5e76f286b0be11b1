def add_prices(depth):
    return add_prices(depth - 1) + add_prices(depth - 1) if depth else 1


while True:
    add_prices(16)
