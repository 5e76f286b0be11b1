package sample

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func startService(t *testing.T, h http.Handler) string {
	s := httptest.NewServer(recoverPanics(h))
	t.Cleanup(s.Close)
	return s.URL
}

func TestShop(t *testing.T) {
	url := startService(t, newFrontend(startService(t, newCheckout(startService(t, newInventory(chooseBox))))))
	for _, tt := range []struct {
		method, path, form string
		status             int
		body               string
	}{
		{"GET", "/products", "", 200, "tea $4.50\ncoffee $7.00\n"},
		{"POST", "/order", "item=tea&quantity=2", 200, "order accepted: $8.10 for 2 tea in a small box"},
		{"POST", "/order", "item=tea&quantity=12", 500, "internal error"}, // the tutorial depends on the bug
		{"POST", "/order", "item=tea&quantity=13", 400, "quantity must be"},
		{"POST", "/order", "item=milk&quantity=1", 400, "item must be"},
	} {
		status, body, err := Send(t.Context(), tt.method, url+tt.path, nil, tt.form)
		if err != nil || status != tt.status || !strings.HasPrefix(body, tt.body) {
			t.Errorf("%s %s %s = %d %q, %v; want %d %q", tt.method, tt.path, tt.form, status, body, err, tt.status, tt.body)
		}
	}
}
