package main

import (
	"fmt"
	"io"
	"net/http"
	"os"
)

const version = "old"

func main() {
	panic(http.ListenAndServe(":8080", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		path := r.URL.Path
		inventory, err := http.Get("http://inventory:8080/") // breakpoint
		if err != nil {
			panic(err)
		}
		defer inventory.Body.Close()
		fmt.Fprintf(w, "go %s %s %s %s ", version, path, os.Getenv("WAREHOUSE"), os.Getenv("OWN"))
		io.Copy(w, inventory.Body)
	})))
}
