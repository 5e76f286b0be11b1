package sample

import (
	"fmt"
	"net/http"
	"strconv"
	"strings"
)

// Prices and coupons are in cents.
var (
	prices  = map[string]int{"tea": 450, "coffee": 700, "cocoa": 550}
	coupons = []int{5, 10, 15, 20, 25, 30, 40, 50, 60, 75, 90, 100, 125, 150, 200, 250, 300, 400, 500}
)

// newCheckout returns the service that prices orders.
func newCheckout(inventoryURL string) *http.ServeMux {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /prices", func(w http.ResponseWriter, r *http.Request) {
		inStock, ok := call(w, r, inventoryURL+"/stock")
		if !ok {
			return
		}
		for item := range strings.FieldsSeq(inStock) {
			fmt.Fprintln(w, item, formatPrice(prices[item]))
		}
	})
	mux.HandleFunc("POST /checkout", func(w http.ResponseWriter, r *http.Request) {
		parcel, ok := call(w, r, inventoryURL+"/reserve")
		if !ok {
			return
		}
		quantity, _ := strconv.Atoi(r.FormValue("quantity")) // inventory has checked it
		total := quantity * prices[r.FormValue("item")]
		fmt.Fprintf(w, "%s for %s", formatPrice(total-bestDiscount(total/10)), parcel)
	})
	return mux
}

// bestDiscount returns the largest sum of coupons that does not exceed limit. It tries
// every combination, which was fast when there were five coupons.
//
//go:noinline
func bestDiscount(limit int) int {
	best := 0
	for combination := range 1 << len(coupons) {
		sum := 0
		for i, value := range coupons {
			if combination&(1<<i) != 0 {
				sum += value
			}
		}
		if sum <= limit {
			best = max(best, sum)
		}
	}
	return best
}

func formatPrice(cents int) string { return fmt.Sprintf("$%d.%02d", cents/100, cents%100) }
