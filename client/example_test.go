package client_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"

	"google.golang.org/grpc"

	"trivet/client"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
)

// Connect with the same context as the trivet command, and call the operator API.
func ExampleDial() {
	ctx := context.Background()
	path, err := client.DefaultPath(os.Getenv)
	if err != nil {
		log.Fatal(err)
	}
	file, err := client.LoadFile(path)
	if err != nil {
		log.Fatal(err)
	}
	current, err := file.Get("")
	if err != nil {
		log.Fatal(err)
	}
	pool, err := client.Dial(ctx, current, client.Options{})
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()

	resp, err := operatorsvc.NewOperatorClient(pool).ListWorkloads(ctx, &operatorv1.ListWorkloadsRequest{Namespace: "shop"})
	if err != nil {
		log.Print(err)
		return
	}
	for _, workload := range resp.GetWorkloads() {
		fmt.Println(workload.GetName())
	}
}

// Send a workload's traffic to localhost:8080 until interrupted.
func ExampleSession_Intercept() {
	var pool *client.Pool // from Dial
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()

	session, err := client.OpenSession(ctx, pool, client.SessionOptions{
		Name:      client.UserName(os.Getenv),
		Namespace: "shop",
	})
	if err != nil {
		log.Print(err)
		return
	}
	defer func() {
		if err := session.Close(context.Background()); err != nil {
			log.Print(err)
		}
	}()

	intercept, err := session.Intercept(ctx, client.InterceptSpec{Name: "checkout", Workload: "checkout", LocalPort: 8080})
	if err == nil {
		err = intercept.WaitActive(ctx)
	}
	if err != nil {
		log.Print(err)
		return
	}
	for {
		event, err := session.Next(ctx)
		if err != nil {
			return
		}
		if event.Kind == client.EventConnection {
			fmt.Println("connection from", event.From)
		}
	}
}

// Watch intercepts across server failures by resuming from the last revision.
func ExamplePool_RunStream() {
	var pool *client.Pool // from Dial

	var revision uint64
	watch := func(ctx context.Context, conn grpc.ClientConnInterface) error {
		req := &operatorv1.WatchRequest{Tables: []string{"intercepts"}, AfterRevision: revision}
		stream, err := operatorsvc.NewOperatorClient(conn).Watch(ctx, req)
		if err != nil {
			return err
		}
		for {
			resp, err := stream.Recv()
			if err != nil {
				return err
			}
			for _, change := range resp.GetChanges() {
				fmt.Println(change.GetOp(), change.GetKey())
			}
			revision = max(revision, resp.GetRevision())
		}
	}
	err := pool.RunStream(context.Background(), watch, func(err error) { log.Printf("reconnecting: %v", err) })
	log.Print(err)
}

func ExampleDetails() {
	spec := client.InterceptSpec{Name: "checkout", Workload: "checkout", LocalPort: 80800}
	details := client.Details(spec.Validate())
	fmt.Println(details.Code, details.Reason)
	fmt.Println(details.Message)
	fmt.Println(details.Hint)
	// Output:
	// InvalidArgument INVALID_ARGUMENT
	// intercept "checkout": invalid port 80800
	// use a port from 1 to 65535
}

func ExampleReason() {
	_, err := client.LoadFile("missing.yaml")
	if client.Reason(err) == client.ReasonNoContext {
		fmt.Println("not logged in")
	}
	// Output: not logged in
}

// Send HTTP requests to a workload without opening a local port.
func ExamplePod_DialPort() {
	ctx := context.Background()
	pool, err := client.Dial(ctx, client.Context{Name: "prod", Servers: []string{"trivet.example.com:7400"}, Credentials: "credentials"}, client.Options{})
	if err != nil {
		log.Fatal(err)
	}
	defer pool.Close()
	forward, err := pool.OpenPod(ctx, client.PodOptions{Namespace: "shop", Workload: "checkout", Ports: []string{"http"}})
	if err != nil {
		log.Fatal(err)
	}
	defer forward.Close()

	checkout := http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return forward.DialPort(ctx, "http") },
	}}
	resp, err := checkout.Get("http://checkout/healthz")
	if err != nil {
		log.Fatal(err)
	}
	defer resp.Body.Close()
	fmt.Println(resp.Status)
}
