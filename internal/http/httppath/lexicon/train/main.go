// Command train writes the model of package lexicon.
//
// Usage:
//
//	bash lists.sh DIR
//	go run . DIR ../tessdata
//
// Another model changes which segments of routes get labels, so it needs an entry in the changelog.
package main

import (
	"bytes"
	"cmp"
	"fmt"
	"log"
	"maps"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"

	"golang.org/x/text/unicode/norm"

	"trivet/internal/http/httppath/lexicon"
)

// languages has the number of words that each language counts for, whatever the length of its list.
var languages = map[string]float64{
	"eng": 200e3, "deu": 150e3, "fra": 100e3, "spa": 100e3, "por": 100e3, "ita": 80e3, "nld": 80e3,
	"pol": 80e3, "tur": 80e3, "rus": 50e3, "ind": 40e3, "swe": 40e3, "ces": 40e3, "fin": 40e3,
	"dan": 20e3, "nor": 20e3, "ron": 20e3, "hun": 20e3, "hrv": 20e3, "vie": 5e3, "swa": 5e3,
}

const (
	// filterBitsPerWord gives the filter one false positive in 2,000.
	filterBitsPerWord = 16
	// discount is the part of each count that absolute discounting passes to the sequences that were not seen.
	discount = 0.2
)

// listedWords has the number of words that the filter takes, by their length. The last entry is for all longer words
// together. More short words would make up too many of all strings of their length.
var listedWords = [...]int{0, 0, 150, 1_200, 8_000, 35_000, 110_000, 120_000, 235_000}

// spellings replace the letters that are more than a base and an accent. German and Danish have two customs.
var spellings = []*strings.Replacer{
	newReplacer("ß ss æ ae œ oe ø o ł l ı i đ d " + cyrillic),
	newReplacer("ß ss æ ae ø oe å aa ä ae ö oe ü ue"),
}

const cyrillic = "а a б b в v г g д d е e ё e ж zh з z и i й y к k л l м m н n о o п p р r с s т t у u ф f х h ц ts " +
	"ч ch ш sh щ sch ы y э e ю yu я ya"

var hasSecondSpelling = []string{"deu", "dan", "nor"}

func newReplacer(pairs string) *strings.Replacer {
	return strings.NewReplacer(append(strings.Fields(pairs), "ь", "", "ъ", "")...)
}

type word struct {
	text   []byte
	weight float64
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: train LISTS OUTPUT")
	}
	weights := make(map[string]float64)
	for _, language := range slices.Sorted(maps.Keys(languages)) {
		if err := readList(os.Args[1], language, weights); err != nil {
			log.Fatal(err)
		}
	}
	var words []word
	for text, weight := range weights {
		words = append(words, word{[]byte(text), weight})
	}
	slices.SortFunc(words, func(a, b word) int {
		if a.weight != b.weight {
			return cmp.Compare(b.weight, a.weight)
		}
		return bytes.Compare(a.text, b.text)
	})
	table := buildTable(words)
	for name, data := range map[string][]byte{"table.bin": table, "filter.bin": buildFilter(lexicon.Table(table), words)} {
		if err := os.WriteFile(filepath.Join(os.Args[2], name), data, 0o644); err != nil {
			log.Fatal(err)
		}
	}
}

// readList adds the weight of each word of a language to weights. The lists have no frequencies, but
// a common word is in them several times: in small letters, capitalized and in capitals.
func readList(dir, language string, weights map[string]float64) error {
	data, err := os.ReadFile(filepath.Join(dir, language+".txt"))
	if err != nil {
		return fmt.Errorf("read a list of words: %w", err)
	}
	customs := spellings[:1]
	if slices.Contains(hasSecondSpelling, language) {
		customs = spellings
	}
	forms := make(map[string]int)
	for word := range strings.FieldsSeq(strings.ToLower(string(data))) {
		forms[word]++
	}
	counts, total := make(map[string]int), 0
	for word, n := range forms {
		for _, custom := range customs {
			if ascii, ok := toASCII(custom.Replace(word)); ok && n*n > counts[ascii] {
				total += n*n - counts[ascii]
				counts[ascii] = n * n
			}
		}
	}
	for word, count := range counts {
		weights[word] += languages[language] * float64(count) / float64(total)
	}
	return nil
}

// toASCII removes the accents of word, and reports whether only small letters remain.
func toASCII(word string) (string, bool) {
	word = string(slices.DeleteFunc([]rune(norm.NFD.String(word)), unicode.IsMark))
	return word, word != "" && !strings.ContainsFunc(word, func(r rune) bool { return r < 'a' || r > 'z' })
}

// buildTable estimates the probabilities of sequences of one symbol, and smooths those of each longer length with the last.
func buildTable(words []word) []byte {
	longest := make([]float64, lexicon.TableSize)
	for _, w := range words {
		for index := range lexicon.Sequences(w.text) {
			longest[index] += w.weight
		}
	}
	probabilities := []float64{1.0 / lexicon.Symbols}
	for size := lexicon.Symbols; size <= lexicon.TableSize; size *= lexicon.Symbols {
		counts := make([]float64, size)
		for index, count := range longest {
			counts[index%size] += count
		}
		probabilities = smooth(counts, probabilities)
	}
	table := make([]byte, len(probabilities))
	for i, p := range probabilities {
		table[i] = byte(min(math.Round(-math.Log2(p)*lexicon.CostsPerBit), math.MaxUint8))
	}
	return table
}

// smooth returns the probability of each sequence's last symbol. shorter has those without the first symbol.
func smooth(counts, shorter []float64) (probabilities []float64) {
	for successors := range slices.Chunk(counts, lexicon.Symbols) {
		var total, spare float64
		for _, count := range successors {
			total += count
			spare += min(count, discount)
		}
		for _, count := range successors {
			p := shorter[len(probabilities)%len(shorter)]
			if total > 0 {
				p = (max(count-discount, 0) + spare*p) / total
			}
			probabilities = append(probabilities, p)
		}
	}
	return probabilities
}

// buildFilter lists the first words of each length that the table misses.
func buildFilter(table lexicon.Table, words []word) []byte {
	room := listedWords
	var listed [][]byte
	for _, w := range words {
		evidence, length := table.Predict(w.text), min(len(w.text), len(room)-1)
		if evidence < lexicon.Sure && evidence >= lexicon.MinListed && room[length] > 0 {
			listed = append(listed, w.text)
			room[length]--
		}
	}
	filter := make([]byte, len(listed)*filterBitsPerWord/8)
	for _, text := range listed {
		for bit := range lexicon.Probes(text, len(filter)) {
			filter[bit/8] |= 1 << (bit % 8)
		}
	}
	return filter
}
