package feed

import (
	"context"
	"fmt"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/cache"

	"trivet/internal/kube/kubeapi"
)

// A Client holds the state that the feeds of one process share. It is safe for concurrent use.
type Client struct {
	typed   *kubeapi.Client
	dynamic *dynamic.DynamicClient
}

// NewClient returns a Client. A feed that lists again briefly holds its objects twice.
func NewClient(typed *kubeapi.Client) (*Client, error) {
	untyped, err := dynamic.NewForConfigAndClient(typed.Config(), typed.HTTP())
	if err != nil {
		return nil, fmt.Errorf("configure Kubernetes client: %w", err)
	}
	return &Client{typed: typed, dynamic: untyped}, nil
}

// ListWatch returns the API of a resource in a namespace, or in all if that is empty.
func (c *Client) ListWatch(r kubeapi.Resource, namespace string) *cache.ListWatch {
	if client := c.typed.REST(r); client != nil {
		return cache.NewFilteredListWatchFromClient(client, r.Resource, namespace, func(*metav1.ListOptions) {})
	}
	client := c.dynamic.Resource(r).Namespace(namespace)
	return &cache.ListWatch{
		ListWithContextFunc:  func(ctx context.Context, o metav1.ListOptions) (runtime.Object, error) { return client.List(ctx, o) },
		WatchFuncWithContext: client.Watch,
	}
}
