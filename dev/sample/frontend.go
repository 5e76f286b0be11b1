package sample

import (
	"fmt"
	"net/http"
)

// newFrontend returns the service that customers call.
func newFrontend(checkoutURL string) *http.ServeMux {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /products", func(w http.ResponseWriter, r *http.Request) {
		if list, ok := call(w, r, checkoutURL+"/prices"); ok {
			fmt.Fprint(w, list)
		}
	})
	mux.HandleFunc("POST /order", func(w http.ResponseWriter, r *http.Request) {
		if receipt, ok := call(w, r, checkoutURL+"/checkout"); ok {
			fmt.Fprint(w, "order accepted: ", receipt)
		}
	})
	return mux
}
