package feed

import (
	"context"
	"errors"
	"reflect"
	"time"
	"unicode/utf8"

	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/apis/meta/internalversion"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/tools/cache"
	"k8s.io/klog/v2"

	"trivet/internal/kube/kubeapi"
	"trivet/internal/runtime/panics"
)

const (
	// maxRetryDelay bounds the time to notice a new CRD, a new RBAC rule or a recovered API server.
	maxRetryDelay = 5 * time.Second
	// maxPageObjects is kubectl's chunk size.
	maxPageObjects = 500
	// pageTimeout is the API server's default request timeout.
	pageTimeout = time.Minute
)

// A Feed follows one resource. Its functions are never called concurrently.
type Feed[T any] struct {
	Resource kubeapi.Resource
	// Namespace and Name, if set, select one object.
	Namespace, Name string

	// Trim converts an object, or returns nil to ignore it.
	Trim func(runtime.Object) *T

	// Update stores an object, or deletes it if o is nil.
	Update func(name types.NamespacedName, o *T)
	// Replace sets all objects.
	Replace func([]*T)
	// Report, if set, receives each failure to "list" and the result of each "watch" request.
	Report func(verb string, err error)
}

// Run follows the API server until ctx is done. It retries all failures.
func (f Feed[T]) Run(ctx context.Context, c *Client) {
	ctx = klog.NewContext(ctx, klog.Logger{}) // Report sees every failure
	s := &store[T]{feed: f, api: c.ListWatch(f.Resource, f.Namespace)}
	if f.Name != "" {
		s.selector = "metadata.name=" + f.Name
	}
	lw := cache.ToListWatcherWithWatchListSemantics(&cache.ListWatch{ListWithContextFunc: s.listPage, WatchFuncWithContext: s.openWatch}, s)
	reflector := cache.NewReflectorWithOptions(lw, nil, s, cache.ReflectorOptions{
		Name:    f.Resource.Resource,
		Backoff: &wait.Backoff{Duration: time.Second / 2, Factor: 2, Jitter: 0.2, Steps: 8, Cap: maxRetryDelay},
	})
	// Every server gets the object that causes a panic. A new run lists all objects again.
	panics.Rerun(ctx, reflector.RunWithContext)
}

// A store connects a reflector to a Feed.
type store[T any] struct {
	feed     Feed[T]
	api      *cache.ListWatch
	selector string
}

// IsWatchListSemanticsUnSupported selects paged lists, which every API server supports.
func (*store[T]) IsWatchListSemanticsUnSupported() bool { return true }

// A listed carries a trimmed object through the reflector, which calls none of its methods.
type listed[T any] struct {
	runtime.Object
	trimmed *T
}

func (s *store[T]) listPage(ctx context.Context, opts metav1.ListOptions) (runtime.Object, error) {
	ctx, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	// With a resource version, the API server may ignore the limit or return stale objects.
	opts = metav1.ListOptions{FieldSelector: s.selector, Limit: maxPageObjects, Continue: opts.Continue}
	page, err := s.api.ListWithContext(ctx, opts)
	if err != nil {
		s.report("list", err)
		// The pager answers an expired token with one more call, whose result it takes for the
		// whole list. Hiding the cause makes the reflector start over instead.
		return nil, errors.New(err.Error())
	}
	m, err := meta.ListAccessor(page)
	if err != nil {
		return nil, err
	}
	out := &internalversion.List{ListMeta: metav1.ListMeta{ResourceVersion: m.GetResourceVersion(), Continue: m.GetContinue()}}
	return out, meta.EachListItem(page, func(item runtime.Object) error {
		if trimmed := s.trim(item); trimmed != nil {
			out.Items = append(out.Items, &listed[T]{trimmed: trimmed})
		}
		return nil
	})
}

func (s *store[T]) openWatch(ctx context.Context, opts metav1.ListOptions) (watch.Interface, error) {
	opts.FieldSelector = s.selector
	w, err := s.api.WatchWithContext(ctx, opts)
	s.report("watch", err)
	return w, err
}

func (s *store[T]) report(verb string, err error) {
	if s.feed.Report != nil {
		s.feed.Report(verb, err)
	}
}

// trim converts an object. It returns nil for one that is not kept.
func (s *store[T]) trim(item runtime.Object) *T {
	// Roles and bindings can have any name. A repaired one would no longer identify its object.
	if !utf8.ValidString(nameOf(item).Name) {
		return nil
	}
	repairText(reflect.ValueOf(item))
	return s.feed.Trim(item)
}

// Add implements [cache.ReflectorStore].
func (s *store[T]) Add(item any) error { return s.Update(item) }

// Update implements [cache.ReflectorStore].
func (s *store[T]) Update(item any) error {
	s.feed.Update(nameOf(item), s.trim(item.(runtime.Object)))
	return nil
}

// Delete implements [cache.ReflectorStore].
func (s *store[T]) Delete(item any) error {
	s.feed.Update(nameOf(item), nil)
	return nil
}

// Replace implements [cache.ReflectorStore].
func (s *store[T]) Replace(items []any, _ string) error {
	objects := make([]*T, len(items))
	for i, item := range items {
		objects[i] = item.(*listed[T]).trimmed
	}
	s.feed.Replace(objects)
	return nil
}

// Resync implements [cache.ReflectorStore].
func (*store[T]) Resync() error { return nil }

func nameOf(item any) types.NamespacedName {
	m := item.(metav1.Object)
	return types.NamespacedName{Namespace: m.GetNamespace(), Name: m.GetName()}
}
