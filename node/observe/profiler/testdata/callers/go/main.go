// Shop spends its time in the standard library, on behalf of a package of a module whose path has
// no dot. With an argument, it does so on behalf of package main.
package main

import (
	"crypto/sha256"
	"os"

	"shop/basket"
)

var items = make([]byte, 1<<20)

//go:noinline
func priceBasket() [32]byte { return sha256.Sum256(items) }

func main() {
	for {
		if len(os.Args) > 1 {
			priceBasket()
		} else {
			basket.Price(items)
		}
	}
}
