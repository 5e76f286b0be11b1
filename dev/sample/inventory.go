package sample

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
)

var (
	items = []string{"tea", "coffee", "cocoa"}
	// The boxes hold up to 4, 8 and 12 packs.
	boxes = []string{"small", "medium", "large"}
)

const maxQuantity = 12

// chooseBox has the bug to find, and chooseBoxFixed is its fix.
func chooseBox(quantity int) string      { return boxes[quantity/4] }
func chooseBoxFixed(quantity int) string { return boxes[(quantity-1)/4] }

// newInventory returns the service that packs orders.
func newInventory(choose func(quantity int) string) *http.ServeMux {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /stock", func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprintln(w, strings.Join(items, " "))
	})
	mux.HandleFunc("POST /reserve", func(w http.ResponseWriter, r *http.Request) { reserve(w, r, choose) })
	return mux
}

func reserve(w http.ResponseWriter, r *http.Request, choose func(int) string) {
	item := r.FormValue("item")
	if !slices.Contains(items, item) {
		http.Error(w, "item must be one of "+strings.Join(items, ", "), http.StatusBadRequest)
		return
	}
	quantity, err := strconv.Atoi(r.FormValue("quantity"))
	if err != nil || quantity < 1 || quantity > maxQuantity {
		http.Error(w, fmt.Sprint("quantity must be from 1 to ", maxQuantity), http.StatusBadRequest)
		return
	}
	fmt.Fprintf(w, "%d %s in a %s box, packed at %s\n", quantity, item, choose(quantity), localAddr(r))
}
