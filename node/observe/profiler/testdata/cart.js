function add_prices(depth) {
  return depth ? add_prices(depth - 1) + add_prices(depth - 1) : 1;
}

while (add_prices(20) > 0);
