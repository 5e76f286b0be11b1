// Command mixed is the Go service of [trivet/test/kit/shop.Mixed], which says what it serves.
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strconv"
	"sync"

	"github.com/jackc/pgx/v5/pgconn"
)

var statements = map[string]string{
	"read":     "SELECT name FROM products WHERE id = $1",
	"conflict": "INSERT INTO products VALUES ($1, 'secret')",
}

var client = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}

// relay returns the status of its request, or an error message.
func relay(from *http.Request) string {
	scheme, id := "http", from.PathValue("id")
	if from.TLS != nil {
		scheme = "https"
	}
	req, err := http.NewRequest(http.MethodGet, scheme+"://ingress/file/"+id, nil)
	if err != nil {
		return err.Error()
	}
	req.Header = http.Header{"Traceparent": from.Header["Traceparent"], "X-Id": {"relay-" + id}}
	resp, err := client.Do(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return err.Error()
	}
	return strconv.Itoa(resp.StatusCode)
}

func main() {
	ctx := context.Background()
	db, err := pgconn.Connect(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		log.Fatal(err)
	}
	var mu sync.Mutex // guards db
	http.HandleFunc("/{action}/{id}", func(w http.ResponseWriter, r *http.Request) {
		action, status, call := r.PathValue("action"), http.StatusOK, ""
		if sql, ok := statements[action]; ok {
			mu.Lock()
			result := db.ExecParams(ctx, sql, [][]byte{[]byte("1")}, nil, nil, nil).Read()
			mu.Unlock()
			call = "postgres " + sql[:6]
			if failure, ok := errors.AsType[*pgconn.PgError](result.Err); ok {
				status, call = http.StatusInternalServerError, call+" "+failure.Code
			}
		} else if action == "relay" {
			call = "http GET " + relay(r)
		} else if action == "missing" {
			status = http.StatusNotFound
		}
		fmt.Println(r.PathValue("id"), status, call)
		size, _ := strconv.Atoi(r.URL.Query().Get("size"))
		w.WriteHeader(status)
		_, _ = w.Write(bytes.Repeat([]byte("x"), size))
	})
	go func() { log.Fatal(http.ListenAndServeTLS(":8443", "/app/tls.pem", "/app/tls.pem", nil)) }()
	log.Fatal(http.ListenAndServe(":8080", nil))
}
