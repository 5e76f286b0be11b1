package sqlite

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/ncruces/go-sqlite3"
)

// Gap says that rows of a module were dropped: the first of them came after one time, the
// last before the other, both in unix milliseconds.
type Gap struct {
	Module        string
	Rows          uint64
	After, Before int64
}

// Gaps returns what is missing among the rows that are kept of some modules.
func (s *Store) Gaps(ctx context.Context, modules []string) ([]Gap, error) {
	if len(modules) == 0 {
		return nil, nil
	}
	quoted := make([]string, len(modules))
	for i, m := range modules {
		quoted[i] = sqlite3.Quote(m)
	}
	var out []Gap
	err := s.Query(ctx, fmt.Sprintf(`
		SELECT module, sum(lost), min(coalesce((
			SELECT p.ended FROM trivet_ranges p WHERE p.module = r.module AND p.first < r.first ORDER BY p.first DESC LIMIT 1
		), began)), max(began) FROM trivet_ranges r WHERE lost > 0 AND module IN (%s) GROUP BY module ORDER BY module`, strings.Join(quoted, ", ")),
		func(_, _ []string) error { return nil },
		func(r []any) error {
			out = append(out, Gap{r[0].(string), uint64(r[1].(int64)), r[2].(int64), r[3].(int64)})
			return nil
		})
	return s.addLatest(out, modules), err
}

// addLatest adds the rows that were dropped since something was written.
func (s *Store) addLatest(gaps []Gap, modules []string) []Gap {
	now := time.Now().UnixMilli()
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, m := range modules {
		t := s.tables[m]
		if t == nil || t.lost == 0 {
			continue
		}
		i := 0
		for i < len(gaps) && gaps[i].Module != m {
			i++
		}
		if i == len(gaps) {
			gaps = append(gaps, Gap{Module: m, After: t.wrote})
		}
		gaps[i].Rows += t.lost
		gaps[i].Before = now
	}
	return gaps
}
