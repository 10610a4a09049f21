package kontiki

import (
	"encoding/json"
	"fmt"
	"io"
	"regexp"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	"sigs.k8s.io/yaml"
)

var documentSeparator = regexp.MustCompile(`(?m)^(---|\.\.\.)(\s|$)`)

// ParseManifests returns the objects in YAML or JSON text, as kubectl reads it. It skips empty
// documents, and replaces a List with its items. Numbers have the type [json.Number].
func ParseManifests(text []byte) ([]map[string]any, error) {
	documents, err := parseDocuments(text)
	if err != nil {
		return nil, err
	}
	var objects []map[string]any
	for _, document := range documents {
		for _, item := range itemsOf(document) {
			object, ok := item.(map[string]any)
			if !ok {
				return nil, fmt.Errorf("invalid manifest: expected an object, found %T", item)
			}
			objects = append(objects, object)
		}
	}
	return objects, nil
}

func itemsOf(document any) []any {
	if object, ok := document.(map[string]any); ok && object["kind"] == "List" {
		if items, ok := object["items"].([]any); ok {
			return items
		}
	}
	return []any{document}
}

func parseDocuments(text []byte) ([]any, error) {
	// Windows programs write a byte order mark, and some of them UTF-16.
	text, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), text)
	if err != nil {
		return nil, fmt.Errorf("invalid manifest: %w", err)
	}
	// YAML 1.1 lacks some of JSON's escapes.
	if documents, err := appendJSON(nil, text); err == nil {
		return documents, nil
	}
	var documents []any
	for _, part := range documentSeparator.Split(string(text), -1) {
		number := len(documents) + 1
		converted, err := yaml.YAMLToJSON([]byte(part))
		if err == nil {
			documents, err = appendJSON(documents, converted)
		}
		if err != nil {
			return nil, fmt.Errorf("invalid manifest: document %d: %w", number, err)
		}
	}
	return documents, nil
}

// appendJSON appends the values in text that are not null.
func appendJSON(documents []any, text []byte) ([]any, error) {
	for decoder := newDecoder(text); ; {
		var document any
		switch err := decoder.Decode(&document); {
		case err == io.EOF:
			return documents, nil
		case err != nil:
			return nil, err
		case document != nil:
			documents = append(documents, document)
		}
	}
}

// toJSON encodes an object or a patch. A string or a []byte is its YAML or JSON text.
func toJSON(value any) ([]byte, error) {
	switch text := value.(type) {
	case string:
		return toJSON([]byte(text))
	case []byte:
		documents, err := parseDocuments(text)
		if err != nil {
			return nil, err
		}
		if len(documents) != 1 {
			return nil, fmt.Errorf("the manifest has %d documents, but a write takes one: use ParseManifests", len(documents))
		}
		value = documents[0]
	}
	return json.Marshal(value)
}
