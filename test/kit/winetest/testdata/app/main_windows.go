// App is a developer's program on Windows.
//
//	app serve PORT     responds with "windows" and $X_COLOR
//	app get URL        prints the body, and honors http_proxy
//	app download URL   prints the event "started", and once the file "resume" exists, "downloaded" with a SHA-256
//	app env NAME...    prints the values of variables
package main

import (
	"crypto/sha256"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"
)

func main() {
	log.SetFlags(0)
	switch args := os.Args[2:]; os.Args[1] {
	case "serve":
		log.Fatal(http.ListenAndServe("127.0.0.1:"+args[0], http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprint(w, "windows", os.Getenv("X_COLOR"))
		})))
	case "get":
		must(io.Copy(os.Stdout, must(http.Get(args[0])).Body))
	case "download":
		body, sum := must(http.Get(args[0])).Body, sha256.New()
		must(io.CopyN(sum, body, 1<<20))
		fmt.Println(`{"event": "started"}`)
		for _, err := os.Stat("resume"); err != nil; _, err = os.Stat("resume") {
			time.Sleep(20 * time.Millisecond)
		}
		must(io.Copy(sum, body))
		fmt.Printf(`{"event": "downloaded", "message": "%x"}`+"\n", sum.Sum(nil))
	case "env":
		for _, name := range args {
			fmt.Println(os.Getenv(name))
		}
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
