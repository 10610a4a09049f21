package kontiki

import (
	"os"
	"testing"
)

func TestManifestsAreReadAsInTheOtherClients(t *testing.T) {
	dir := os.Getenv("KONTIKI_PROTO_DIR")
	if dir == "" {
		t.Skip("KONTIKI_PROTO_DIR is not set")
	}
	var cases []struct {
		Text    string
		Objects []object
	}
	wantEqual(t, newDecoder(must(os.ReadFile(dir+"/clients/manifest-cases.json"))).Decode(&cases), nil)
	for _, test := range cases {
		if objects, err := ParseManifests([]byte(test.Text)); test.Objects == nil {
			wantError(t, err, "invalid manifest")
		} else {
			wantEqual(t, append([]object{}, must(objects, err)...), test.Objects)
		}
	}
}

func TestManifestCanBeUTF16(t *testing.T) {
	wantEqual(t, must(ParseManifests([]byte("\xff\xfea\x00:\x00 \x00b\x00"))), []object{{"a": "b"}})
}

func TestWriteTakesOneDocument(t *testing.T) {
	wantError(t, errorOf(toJSON("a: 1\n---\nb: 2")), "2 documents")
}
