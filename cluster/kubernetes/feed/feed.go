package feed

import (
	"context"
	"errors"
	"net/http"
	"reflect"
	"time"
	"unicode/utf8"

	"k8s.io/apimachinery/pkg/api/meta"
	"k8s.io/apimachinery/pkg/apis/meta/internalversion"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/sets"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/tools/cache"
	"k8s.io/klog/v2"

	"trivet/internal/kube"
)

const (
	// maxRetryDelay bounds the time to notice a new CRD, a new RBAC rule or a recovered API server.
	maxRetryDelay = 5 * time.Second
	// maxPageObjects is kubectl's chunk size.
	maxPageObjects = 500
	// pageTimeout is the API server's default request timeout.
	pageTimeout = time.Minute
	// watchTimeout ends each watch. It is the least time between the lists that replace stubs,
	// which a tenant can provoke.
	watchTimeout = 5 * time.Minute
	// indexBytes is the memory of a key in an index, with a set of one object.
	indexBytes = 256
	// maxStubBytes bounds what no namespace pays for.
	maxStubBytes = 4 << 10

	// MaxNameBytes is the length of the longest name that a Feed keeps. Most kinds allow 253 bytes,
	// but roles and bindings have no limit.
	MaxNameBytes = 1 << 10
)

// errRestorable makes the reflector list again.
var errRestorable = errors.New("a new list would replace stubs")

// A Feed follows one resource. Its functions are never called concurrently.
type Feed[T any] struct {
	Resource kube.Resource
	// Namespace and Name, if set, select one object.
	Namespace, Name string

	// Trim converts an object, or returns nil to ignore it. It also returns the number of keys
	// under which the owner will index the result.
	Trim func(runtime.Object) (trimmed *T, keys int)
	// Stub reduces an object for which there is no room to at most 4 KiB. If Stub is nil or
	// its result is larger, the object is left out.
	Stub func(*T) *T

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
	s := &store[T]{feed: f, api: c.ListWatch(f.Resource, f.Namespace), account: c.budget.open(), pageObjects: maxPageObjects}
	if f.Name != "" {
		s.selector = "metadata.name=" + f.Name
	}
	lw := cache.ToListWatcherWithWatchListSemantics(&cache.ListWatch{ListWithContextFunc: s.listPage, WatchFuncWithContext: s.openWatch}, s)
	cache.NewReflectorWithOptions(lw, nil, s, cache.ReflectorOptions{
		Name:    f.Resource.Resource,
		Backoff: &wait.Backoff{Duration: time.Second / 2, Factor: 2, Jitter: 0.2, Steps: 8, Cap: maxRetryDelay},
	}).RunWithContext(ctx)
}

// A store connects a reflector to a Feed.
type store[T any] struct {
	feed     Feed[T]
	api      *cache.ListWatch
	selector string
	account  *account
	// pageObjects shrinks when a page is too large, and then grows slowly.
	pageObjects int64
	// hasWatched reports whether a watch has followed the last list.
	hasWatched bool
}

// IsWatchListSemanticsUnSupported selects paged lists, which every API server supports.
func (*store[T]) IsWatchListSemanticsUnSupported() bool { return true }

// A listed carries a trimmed object through the reflector, which calls none of its methods.
type listed[T any] struct {
	runtime.Object
	name    types.NamespacedName
	trimmed *T
}

func (s *store[T]) listPage(ctx context.Context, opts metav1.ListOptions) (runtime.Object, error) {
	if opts.Continue == "" {
		s.account.startList()
	}
	page, err := s.fetchPage(ctx, opts.Continue)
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
		if name, trimmed := nameOf(item), s.admit(item); s.account.has(name) {
			out.Items = append(out.Items, &listed[T]{name: name, trimmed: trimmed})
		}
		return nil
	})
}

// fetchPage asks for fewer objects until they fit, because the API has no limit in bytes.
func (s *store[T]) fetchPage(ctx context.Context, next string) (runtime.Object, error) {
	ctx, cancel := context.WithTimeout(ctx, pageTimeout)
	defer cancel()
	for {
		// With a resource version, the API server may ignore the limit or return stale objects.
		page, err := s.api.ListWithContext(ctx, metav1.ListOptions{FieldSelector: s.selector, Limit: s.pageObjects, Continue: next})
		var tooLarge *http.MaxBytesError
		if !errors.As(err, &tooLarge) || s.pageObjects == 1 {
			s.pageObjects = min(s.pageObjects+s.pageObjects/8+1, maxPageObjects)
			return page, err
		}
		s.pageObjects = max(s.pageObjects/4, 1)
	}
}

func (s *store[T]) openWatch(ctx context.Context, opts metav1.ListOptions) (watch.Interface, error) {
	if s.hasWatched && s.account.canRestore() {
		return nil, errRestorable
	}
	s.hasWatched = true
	opts.FieldSelector, opts.TimeoutSeconds = s.selector, new(int64(watchTimeout/time.Second))
	w, err := s.api.WatchWithContext(ctx, opts)
	s.report("watch", err)
	return w, err
}

func (s *store[T]) report(verb string, err error) {
	if s.feed.Report != nil {
		s.feed.Report(verb, err)
	}
}

// admit trims an object and charges it. It returns a stub, or nil, if there is no room.
func (s *store[T]) admit(item runtime.Object) *T {
	// Roles and bindings can have any name. A repaired one would no longer identify its object.
	if name := nameOf(item).Name; len(name) > MaxNameBytes || !utf8.ValidString(name) {
		return nil
	}
	repairText(reflect.ValueOf(item))
	o, keys := s.feed.Trim(item)
	switch {
	case o == nil:
		s.account.release(nameOf(item))
		return nil
	case s.account.charge(nameOf(item), sizeOf(o)+int64(keys)*indexBytes):
		return o
	case s.feed.Stub == nil, !s.account.has(nameOf(item)):
		return nil
	}
	if stub := s.feed.Stub(o); sizeOf(stub) <= maxStubBytes {
		return stub
	}
	return nil
}

// Add implements [cache.ReflectorStore].
func (s *store[T]) Add(item any) error { return s.Update(item) }

// Update implements [cache.ReflectorStore].
func (s *store[T]) Update(item any) error {
	s.feed.Update(nameOf(item), s.admit(item.(runtime.Object)))
	return nil
}

// Delete implements [cache.ReflectorStore].
func (s *store[T]) Delete(item any) error {
	s.account.release(nameOf(item))
	s.feed.Update(nameOf(item), nil)
	return nil
}

// Replace implements [cache.ReflectorStore].
func (s *store[T]) Replace(items []any, _ string) error {
	var objects []*T
	names := sets.New[types.NamespacedName]()
	for _, item := range items {
		l := item.(*listed[T])
		names.Insert(l.name)
		if l.trimmed != nil {
			objects = append(objects, l.trimmed)
		}
	}
	s.account.keepOnly(names)
	s.hasWatched = false
	s.feed.Replace(objects)
	s.account.finishList()
	return nil
}

// Resync implements [cache.ReflectorStore].
func (*store[T]) Resync() error { return nil }

func nameOf(item any) types.NamespacedName {
	m := item.(metav1.Object)
	return types.NamespacedName{Namespace: m.GetNamespace(), Name: m.GetName()}
}
