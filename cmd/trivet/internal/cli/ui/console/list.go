package console

import (
	"slices"
	"strconv"
	"strings"
)

// PageSize is the largest number of items in a [List].
const PageSize = 50

// A List is one page of search results, and the argument of the "pager" template.
type List[T any] struct {
	Items          []T
	Total, Matched int    // the number of items before and after the search
	First, Last    int    // the positions of Items among the matches, from 1
	Previous, Next string // URLs, empty at either end
}

// Search returns the items whose text contains every word of the query parameter "q", ignoring
// case. A nil text function selects all. Search does not modify items, but may return them.
func Search[T any](r *Request, items []T, text func(T) string) []T {
	words := strings.Fields(strings.ToLower(r.Param("q")))
	if len(words) == 0 || text == nil {
		return items
	}
	return slices.DeleteFunc(slices.Clone(items), func(item T) bool {
		have := strings.ToLower(text(item))
		return slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(have, word) })
	})
}

// Paginate returns the results of [Search] on the page that the parameter "page" numbers from 1.
func Paginate[T any](r *Request, items []T, text func(T) string) List[T] {
	list := List[T]{Total: len(items)}
	items = Search(r, items, text)
	if len(items) == 0 {
		return list
	}
	pages := (len(items) + PageSize - 1) / PageSize
	page, _ := strconv.Atoi(r.Param("page"))
	page = min(max(page, 1), pages)
	list.Matched, list.First, list.Last = len(items), (page-1)*PageSize+1, min(page*PageSize, len(items))
	list.Items = items[list.First-1 : list.Last]
	if page > 1 {
		list.Previous = r.With("page", page-1)
	}
	if page < pages {
		list.Next = r.With("page", page+1)
	}
	return list
}
