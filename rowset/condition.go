package rowset

// A Condition is a filter on one column.
type Condition struct {
	Column, Operator string
	// Values holds the operands, such as "12", "3ms" or an RFC 3339 time. Equality matches
	// any of them, the null tests take none, and the other operators take one.
	Values []string
}
