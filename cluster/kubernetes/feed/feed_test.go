package feed

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/rest"

	"trivet/internal/kube/kubeapi"
	"trivet/test/kit/wait"
)

// fakeAPI serves ConfigMaps in pages, and their deletions to a watch, which then times out.
type fakeAPI struct {
	deleted chan []corev1.ConfigMap

	mu      sync.Mutex
	objects []corev1.ConfigMap
	expired bool // a continue token has expired, which happens once
}

func (a *fakeAPI) add(namespace string, count, size int) {
	for i := range count {
		a.objects = append(a.objects, corev1.ConfigMap{
			TypeMeta:   metav1.TypeMeta{APIVersion: "v1", Kind: "ConfigMap"},
			ObjectMeta: metav1.ObjectMeta{Namespace: namespace, Name: strconv.Itoa(i)},
			Data:       map[string]string{"text": strings.Repeat("x", size)},
		})
	}
}

func (a *fakeAPI) deleteFirst(n int) {
	a.mu.Lock()
	gone := a.objects[:n]
	a.objects = a.objects[n:]
	a.mu.Unlock()
	a.deleted <- gone
}

func (a *fakeAPI) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	if r.FormValue("watch") != "" {
		w.(http.Flusher).Flush()
		select {
		case gone := <-a.deleted:
			for _, o := range gone {
				o.Data = nil
				_ = json.NewEncoder(w).Encode(map[string]any{"type": "DELETED", "object": o})
			}
		case <-r.Context().Done():
		}
		return
	}
	from, _ := strconv.Atoi(r.FormValue("continue"))
	limit, _ := strconv.Atoi(r.FormValue("limit"))
	a.mu.Lock()
	defer a.mu.Unlock()
	if from > 0 && !a.expired {
		a.expired = true
		w.WriteHeader(http.StatusGone)
		_, _ = fmt.Fprint(w, `{"apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": "Expired", "code": 410}`)
		return
	}
	page := corev1.ConfigMapList{TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "ConfigMapList"}, Items: a.objects[from:min(from+limit, len(a.objects))]}
	if from+limit < len(a.objects) {
		page.Continue = strconv.Itoa(from + limit)
	}
	_ = json.NewEncoder(w).Encode(page)
}

type kept struct {
	name types.NamespacedName
}

// TestAllPagesAreKept lists more objects than fit in a page.
func TestAllPagesAreKept(t *testing.T) {
	api := &fakeAPI{deleted: make(chan []corev1.ConfigMap)}
	api.add("large", 12, 500<<10)
	api.add("shop", maxPageObjects, 1<<10)
	server := httptest.NewServer(api)
	t.Cleanup(server.Close)
	typed, err := kubeapi.NewClient(&rest.Config{Host: server.URL})
	if err != nil {
		t.Fatal(err)
	}
	client, err := NewClient(typed)
	if err != nil {
		t.Fatal(err)
	}

	var mu sync.Mutex
	objects := make(map[types.NamespacedName]*kept)
	f := Feed[kept]{
		Resource: kubeapi.ConfigMaps,
		Trim:     func(o runtime.Object) *kept { return &kept{nameOf(o)} },
		Update: func(name types.NamespacedName, _ *kept) {
			mu.Lock()
			defer mu.Unlock()
			delete(objects, name)
		},
		Replace: func(all []*kept) {
			mu.Lock()
			defer mu.Unlock()
			clear(objects)
			if len(all) <= maxPageObjects {
				t.Errorf("a list of %d objects was taken for complete", len(all))
			}
			for _, o := range all {
				objects[o.name] = o
			}
		},
	}
	var wg sync.WaitGroup
	t.Cleanup(wg.Wait)
	wg.Go(func() { f.Run(t.Context(), client) })
	await := func(want map[string]int) {
		t.Helper()
		wait.For(t, time.Minute, "the objects are as expected", func() error {
			mu.Lock()
			defer mu.Unlock()
			got := make(map[string]int)
			for name := range objects {
				got[name.Namespace]++
			}
			if !maps.Equal(got, want) {
				return fmt.Errorf("got %v, want %v", got, want)
			}
			return nil
		})
	}
	await(map[string]int{"large": 12, "shop": maxPageObjects})
	api.deleteFirst(9)
	await(map[string]int{"large": 3, "shop": maxPageObjects})
}

func TestInvalidTextIsRepaired(t *testing.T) {
	const bad, repaired = "a\xffb", "a\uFFFDb"
	pod := &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Annotations: map[string]string{"note": bad}},
		Spec:       corev1.PodSpec{Containers: []corev1.Container{{Env: []corev1.EnvVar{{Value: bad}}}}, PriorityClassName: bad, RuntimeClassName: new(bad)},
	}
	trim := func(o runtime.Object) *string {
		p := o.(*corev1.Pod)
		got := []string{p.Annotations["note"], p.Spec.Containers[0].Env[0].Value, p.Spec.PriorityClassName, *p.Spec.RuntimeClassName}
		if !slices.Equal(got, slices.Repeat([]string{repaired}, len(got))) {
			t.Errorf("got %q", got)
		}
		return nil
	}
	s := &store[string]{feed: Feed[string]{Trim: trim}}
	s.trim(pod)
}

func TestInvalidNameIsNotRepaired(t *testing.T) {
	s := &store[kept]{feed: Feed[kept]{Trim: func(o runtime.Object) *kept { return &kept{name: nameOf(o)} }}}
	if s.trim(&corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "a\xff"}}) != nil {
		t.Error("an object was kept under another name than its own")
	}
}
