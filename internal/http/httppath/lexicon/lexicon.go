// Package lexicon tells the words of many languages from random letters.
//
// Its model has two parts. A table gives the probability of each letter after the three before it, which
// recognizes most words, also new and compound ones. A Bloom filter holds the common words that the table
// misses, most of which are short. The command in the directory train builds the model.
package lexicon

import (
	_ "embed"
	"iter"
	"strings"
	"sync"
)

const (
	// Symbols is the number of letters and the boundary of a word, which is symbol 0.
	Symbols = 27
	// TableSize is the number of sequences of four symbols.
	TableSize = Symbols * Symbols * Symbols * Symbols
	// CostsPerBit is the precision of the table.
	CostsPerBit = 8
	// FilterProbes is the number of bits that a word sets in the filter.
	FilterProbes = 10
	// MinListed is the evidence of the table below which the filter is not asked. That spares it most random words.
	MinListed = -8.0
	// Sure is the evidence that needs no further support.
	Sure = 8.0

	// A word of these lengths may consist of two, as dropme and zieldatei do. Joining them costs evidence.
	minCompound, maxCompound, minFirstPart, minSecondPart = 6, 24, 4, 2
	jointEvidence                                         = -4.5
	// Particles are common in text, but few in the lists from which the table is made.
	maxParticle, particleEvidence = 2, -4.5

	// letterBits is the information in a random letter, the binary logarithm of 26.
	letterBits = 4.7
)

// A Table has the negative binary logarithm of the probability of each sequence's last symbol.
type Table string

var (
	//go:embed tessdata/table.bin
	table string
	//go:embed tessdata/filter.bin
	filter string
)

// termList has words of computing, which need not look like language.
//
//go:embed terms.txt
var termList string

var terms = sync.OnceValue(func() map[string]bool {
	set := make(map[string]bool)
	for term := range strings.FieldsSeq(termList) {
		set[term] = true
	}
	return set
})

// listed has the evidence that a word is in the filter, by its length. Few strings of each length are.
var listed = [...]float64{0, 0, 1, 2, 5, 9, 11, 14, 16}

// Evidence returns the binary logarithm of how much likelier word is in a language than among random letters.
// So less than one in 2ⁿ random words has n bits. The word must consist of ASCII letters, whose case is ignored.
func Evidence(word []byte) float64 {
	evidence := weighSimple(word)
	if evidence < Sure && extendsTerm(word) {
		return Sure
	}
	isLikely := evidence >= MinListed && evidence < Sure
	if !isLikely || len(word) < minCompound || len(word) > maxCompound {
		return evidence
	}
	for i := minFirstPart; i <= len(word)-minSecondPart; i++ {
		if first := weighSimple(word[:i]); first > 0 {
			evidence = max(evidence, first+weighSimple(word[i:])+jointEvidence)
		}
	}
	return evidence
}

// extendsTerm reports whether word is a term followed by another word, as getuser and pdfexport are.
func extendsTerm(word []byte) bool {
	const minPart, maxTerm, maxWord = 3, 4, 10 // a longer word has enough evidence without this
	if len(word) > maxWord {
		return false
	}
	for i := minPart; i <= min(maxTerm, len(word)-minPart); i++ {
		if rest := word[i:]; isTerm(word[:i]) && (isTerm(rest) || (len(rest) > minPart && weighSimple(rest) >= listed[len(rest)])) {
			return true
		}
	}
	return false
}

// weighSimple is Evidence without regard for compounds.
func weighSimple(word []byte) float64 {
	evidence, ifListed := Table(table).Predict(word), listed[min(len(word), len(listed)-1)]
	switch {
	case evidence >= ifListed:
		return evidence
	case len(word) > 1 && ((evidence >= MinListed && isListed(word)) || isTerm(word)):
		return ifListed
	case len(word) <= maxParticle:
		return max(evidence, particleEvidence)
	}
	return evidence
}

// Predict is like [Evidence], but uses only the table.
func (t Table) Predict(word []byte) float64 {
	cost := 0
	for index := range Sequences(word) {
		cost += int(t[index])
	}
	return letterBits*float64(len(word)) - float64(cost)/CostsPerBit
}

func isListed(word []byte) bool {
	for bit := range Probes(word, len(filter)) {
		if filter[bit/8]&(1<<(bit%8)) == 0 {
			return false
		}
	}
	return true
}

func isTerm(word []byte) bool {
	small := make([]byte, 0, 32) // on the stack
	for _, c := range word {
		small = append(small, 'a'-1+symbolOf(c))
	}
	return terms()[string(small)]
}

// Sequences yields the table's index for each letter of word, and for its end.
func Sequences(word []byte) iter.Seq[uint32] {
	return func(yield func(uint32) bool) {
		var first, second, third uint32
		for i := range len(word) + 1 {
			var last uint32
			if i < len(word) {
				last = uint32(symbolOf(word[i]))
			}
			if !yield(((first*Symbols+second)*Symbols+third)*Symbols + last) {
				return
			}
			first, second, third = second, third, last
		}
	}
}

// Probes yields the bits of word in a filter of the given size.
func Probes(word []byte, filterBytes int) iter.Seq[uint64] {
	return func(yield func(uint64) bool) {
		// These are the steps of Knuth's generator MMIX, whose upper half is well mixed.
		const multiplier, increment = 6364136223846793005, 1442695040888963407
		var state uint64
		for _, c := range word {
			state = (state+uint64(symbolOf(c)))*multiplier + increment
		}
		for range FilterProbes {
			state = state*multiplier + increment
			if !yield((state >> 32) * uint64(8*filterBytes) >> 32) {
				return
			}
		}
	}
}

// symbolOf returns 1 for a or A, and so on.
func symbolOf(letter byte) byte { return letter % 32 }
