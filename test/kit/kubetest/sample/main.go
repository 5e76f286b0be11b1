// Command sample is the workload and the local process of the Kubernetes tests. It
// serves HTTP/1, h2c and the gRPC health service on one port, and the same over TLS on
// another.
//
//	GET /bytes/N          N bytes of the ChaCha8 stream with a zero seed
//	/sample.Sample/Echo   a gRPC method that returns its request
//	GET /total            status 500 in a pod, whose name is "app", and 200 elsewhere
//	other paths           the name of the process, which is also in the header Served-By
//
// Responses repeat the header Request-Id and have the caller's address in Peer.
package main

import (
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/types/known/emptypb"
)

func main() {
	name := flag.String("name", "app", "response body")
	plain := flag.String("listen", ":8080", "plaintext address")
	secure := flag.String("tls", "", "TLS address, if any")
	url := flag.String("get", "", "print the response to this URL instead of serving")
	raw := flag.Bool("dial", false, "for -get, use a plain net.Dialer, which knows no proxy")
	verbose := flag.Bool("log", false, "print a line for each request")
	busy := flag.Bool("spin", false, "also keep a CPU busy")
	flag.Parse()
	if *busy {
		go spin()
	}
	if *raw {
		http.DefaultTransport = &http.Transport{DialContext: new(net.Dialer).DialContext}
	}
	if *url != "" {
		if err := printResponse(*url); err != nil {
			log.Fatal(err)
		}
		return
	}

	rpc := grpc.NewServer(grpc.UnknownServiceHandler(echo))
	grpc_health_v1.RegisterHealthServer(rpc, health.NewServer())
	mux := http.NewServeMux()
	mux.Handle("/grpc.health.v1.Health/", rpc)
	mux.Handle("/sample.Sample/", rpc)
	mux.HandleFunc("GET /bytes/{n}", serveBytes)
	if *name == "app" {
		mux.HandleFunc("GET /total", func(w http.ResponseWriter, _ *http.Request) {
			http.Error(w, "internal error", http.StatusInternalServerError)
		})
	}
	mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		_, _ = io.WriteString(w, *name)
	})
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if *verbose {
			fmt.Println(r.Method, r.URL.Path)
		}
		w.Header().Set("Served-By", *name)
		w.Header().Set("Peer", r.RemoteAddr)
		w.Header()["Request-Id"] = r.Header["Request-Id"]
		mux.ServeHTTP(w, r)
	})

	if *secure != "" {
		(&httptest.Server{Listener: listen(*secure), Config: &http.Server{Handler: handler}}).StartTLS()
	}
	server := &http.Server{Handler: handler, Protocols: new(http.Protocols)}
	server.Protocols.SetHTTP1(true)
	server.Protocols.SetUnencryptedHTTP2(true)
	log.Fatal(server.Serve(listen(*plain)))
}

//go:noinline
func spin() {
	for n := uint64(1); n != 0; {
		n++
	}
}

func echo(_ any, stream grpc.ServerStream) error {
	message := new(emptypb.Empty) // keeps all fields as unknown ones
	if err := stream.RecvMsg(message); err != nil {
		return err
	}
	return stream.SendMsg(message)
}

func printResponse(url string) error {
	resp, err := http.Get(url)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	fmt.Printf("%s", body)
	return err
}

func listen(address string) net.Listener {
	l, err := net.Listen("tcp", address)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("listening on", l.Addr())
	return l
}

func serveBytes(w http.ResponseWriter, r *http.Request) {
	n, err := strconv.ParseInt(r.PathValue("n"), 10, 64)
	if err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	w.Header().Set("Content-Length", strconv.FormatInt(n, 10))
	_, _ = io.CopyN(w, rand.NewChaCha8([32]byte{}), n)
}
