package inspector

import (
	"encoding/json"
	"testing"
)

func TestRepeatsLoseTheCredentialsOfOtherEntries(t *testing.T) {
	set := secretSet{}
	set.add("hunter22")
	var response any
	text := `{"content":{"encoding":"base64","text":"AGh1bnRlcjIy"},"headers":[{"value":"*masked-1* hunter22"}]}`
	if err := json.Unmarshal([]byte(text), &response); err != nil {
		t.Fatal(err)
	}
	const want = `{"content":{"encoding":"base64","text":"ACoqKioqKioq"},"headers":[{"value":"*masked-1* *masked-0*"}]}`
	if got := must(json.Marshal(set.maskValue(response))); string(got) != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
