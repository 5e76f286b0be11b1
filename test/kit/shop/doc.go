//go:build linux

// Package shop runs an application shaped like a real team's on the cluster of package
// kubetest, and generates load for it. Only "make proof" installs its programs.
//
// These Services have port 80, behind an nginx that keeps a pool of connections to each:
//
//	checkout  Go
//	orders    Java, started by a shell that stays its parent
//	cart      Node, started likewise
//	catalog   Python, the second container of its pod, after a sidecar
//	web       checkout's program, in the Deployments web-stable and web-canary
//
// Each listens on port 8080, logs one line for a request, and responds with its name and
// the result of a PostgreSQL query. The name is $DEVELOPER, or else that of the pod. For the
// path /redis, cart asks Redis instead. The line that makes the query ends with the comment
// "breakpoint", and has the request's path in the variable "path".
//
// The other parts are:
//
//	payments  a gRPC service
//	postgres  a Service without a selector, as Patroni creates
//	worker    a Deployment without a port, which pops the Redis list "jobs" and logs each
//	kv        a StatefulSet of two Redis servers
//	crashing  a Deployment with checkout's settings whose container exits at once
//	reports   a Deployment with checkout's settings and no replicas
//
// The Redis of cart and worker is outside the cluster, at [RedisHost]. Like a managed database, it
// has a name that the laptop can resolve and a private address that only the cluster can reach.
//
// [Mixed] is a variant for comparing traced requests with the logs.
package shop
