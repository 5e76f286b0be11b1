// Package kube is trivet's client of the Kubernetes API, and defines the names that
// the Helm chart, the servers and the CLI agree on.
//
// It uses client-go's REST client with a scheme of its own. The generated clientset
// would link every API group into the binary and register them at each start.
package kube
