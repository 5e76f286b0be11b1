// Cart spends its time in add_prices, which is spelled as in the other languages.
package main

// add_prices has no stack frame, so frame pointers do not lead to serve.
//
//go:noinline
func add_prices(total int) int {
	for range 1 << 20 {
		total = 3*total + 1
	}
	return total
}

//go:noinline
func serve() int { return add_prices(1) | 1 }

func main() {
	for serve() != 0 {
	}
}
