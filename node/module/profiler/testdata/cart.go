// Cart spends its time in add_prices, which is spelled as in the other languages.
package main

func add_prices(depth int) int {
	if depth == 0 {
		return 1
	}
	return add_prices(depth-1) + add_prices(depth-1)
}

func main() {
	for add_prices(20) > 0 {
	}
}
