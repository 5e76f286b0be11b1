package feed

import (
	"maps"
	"math/rand/v2"
	"reflect"
	"sync"

	"google.golang.org/protobuf/runtime/protoimpl"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/sets"
)

// maxRefused is the number of a namespace's refused objects that are remembered, which is what
// nobody pays for. Further ones are left out until a list finds room for them.
const maxRefused = 10_000

// A budget divides memory between namespaces. Sizes are in bytes.
type budget struct {
	mu   sync.Mutex
	free int64 // guarded by mu
	// By namespace, used is the size of the objects that are kept, and missing that of the
	// refused ones. Neither has zero entries. Guarded by mu.
	used, missing map[string]int64
	// refused is the number of refused objects by namespace, without zeros. Guarded by mu.
	refused map[string]int64
	// accounts is guarded by mu.
	accounts []*account
}

func newBudget(total int64) *budget {
	return &budget{free: total, used: make(map[string]int64), missing: make(map[string]int64), refused: make(map[string]int64)}
}

// fitsLocked reports whether a namespace may grow by n bytes.
func (b *budget) fitsLocked(namespace string, n int64) bool {
	return namespace == "" || b.used[namespace]+n <= b.free-n
}

// addLocked records a charge, or with sign -1 takes it back.
func (b *budget) addLocked(namespace string, c charge, sign int64) {
	switch {
	case c.kept:
		b.free -= sign * c.size
		add(b.used, namespace, sign*c.size)
	case c.size > 0:
		add(b.missing, namespace, sign*c.size)
		add(b.refused, namespace, sign)
	}
}

func add(sums map[string]int64, namespace string, n int64) {
	sums[namespace] += n
	if sums[namespace] == 0 {
		delete(sums, namespace)
	}
}

func (b *budget) listOverflowing() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	namespaces := sets.KeySet(b.missing)
	for _, a := range b.accounts {
		maps.Copy(namespaces, a.incomplete)
		maps.Copy(namespaces, a.wasIncomplete)
	}
	return sets.List(namespaces)
}

// An account has the charges of one feed's objects. The budget's lock guards it.
type account struct {
	budget  *budget
	charges map[types.NamespacedName]charge
	// incomplete holds the namespaces with objects that were left out since the last list began.
	// wasIncomplete holds those from before, until that list has replaced the objects.
	incomplete, wasIncomplete sets.Set[string]
}

type charge struct {
	size int64
	kept bool
}

func (b *budget) open() *account {
	b.mu.Lock()
	defer b.mu.Unlock()
	a := &account{budget: b, charges: make(map[types.NamespacedName]charge), incomplete: sets.New[string]()}
	b.accounts = append(b.accounts, a)
	return a
}

// charge replaces an object's charge and reports whether the object may be kept.
func (a *account) charge(name types.NamespacedName, size int64) bool {
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	old := a.charges[name]
	// A namespace keeps what it has when others take the memory that was free.
	hasGrown := !old.kept || size > old.size
	b.addLocked(name.Namespace, old, -1)
	c := charge{size: size, kept: !hasGrown || b.fitsLocked(name.Namespace, size)}
	if !c.kept && b.refused[name.Namespace] >= maxRefused {
		delete(a.charges, name)
		a.incomplete.Insert(name.Namespace)
		return false
	}
	b.addLocked(name.Namespace, c, 1)
	a.charges[name] = c
	return c.kept
}

// has reports whether an object is kept, or remembered as refused.
func (a *account) has(name types.NamespacedName) bool {
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	_, ok := a.charges[name]
	return ok
}

func (a *account) startList() {
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	a.incomplete, a.wasIncomplete = sets.New[string](), a.wasIncomplete.Union(a.incomplete)
}

func (a *account) finishList() {
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	a.wasIncomplete = nil
}

func (a *account) release(name types.NamespacedName) {
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	a.releaseLocked(name)
}

func (a *account) releaseLocked(name types.NamespacedName) {
	a.budget.addLocked(name.Namespace, a.charges[name], -1)
	delete(a.charges, name)
}

// keepOnly releases the objects that are not among names.
func (a *account) keepOnly(names sets.Set[types.NamespacedName]) {
	a.budget.mu.Lock()
	defer a.budget.mu.Unlock()
	for name := range a.charges {
		if !names.Has(name) {
			a.releaseLocked(name)
		}
	}
}

// canRestore reports whether a refused object's namespace now has room for all that it misses,
// or for remembering an object that was left out.
func (a *account) canRestore() bool {
	b := a.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	for namespace := range a.incomplete {
		if b.refused[namespace] < maxRefused {
			return true
		}
	}
	for name, c := range a.charges {
		if !c.kept && b.fitsLocked(name.Namespace, b.missing[name.Namespace]) {
			return true
		}
	}
	return false
}

// sizeOf estimates the memory of what o points to. A part counts once for each reference to it,
// so o must have no cycles. A string counts by its length, so it must not be part of a larger one.
func sizeOf(o any) int64 { return indirectSize(reflect.ValueOf(o)) }

// indirectSize returns the bytes that v refers to, without those of v itself.
func indirectSize(v reflect.Value) (n int64) {
	switch v.Kind() {
	case reflect.String:
		return int64(v.Len())
	case reflect.Pointer, reflect.Interface:
		if !v.IsNil() {
			return int64(v.Elem().Type().Size()) + indirectSize(v.Elem())
		}
	case reflect.Slice:
		n = int64(v.Cap()) * int64(v.Type().Elem().Size())
		v = v.Slice(0, v.Cap()) // elements that were cut off stay in memory
		for i := 0; i < v.Len() && v.Type().Elem().Kind() != reflect.Uint8; i++ {
			n += indirectSize(v.Index(i))
		}
	case reflect.Map:
		// A map is between half full and full.
		n = 2 * int64(v.Len()) * int64(v.Type().Key().Size()+v.Type().Elem().Size())
		for entry := v.MapRange(); entry.Next(); {
			n += indirectSize(entry.Key()) + indirectSize(entry.Value())
		}
	case reflect.Struct:
		if v.Type() == messageState {
			return 0
		}
		for i := range v.NumField() {
			n += indirectSize(v.Field(i))
		}
	default:
	}
	return n
}

// messageState is the field by which a protobuf message refers to the description of its type.
var messageState = reflect.TypeFor[protoimpl.MessageState]()

// Remove deletes a key of an index, and returns the map to use from now on. A Go map never shrinks,
// so a tenant could leave many large ones with one entry each. Remove copies a map of n entries
// once in n calls on average.
func Remove[M ~map[K]V, K comparable, V any](m M, key K) M {
	delete(m, key)
	const smallest = 8 // entries for which every map has room
	if len(m) < smallest || rand.N(len(m)-smallest+1) > 0 {
		return m
	}
	smaller := make(M, len(m))
	maps.Copy(smaller, m)
	return smaller
}
