package kontiki

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/kontiki/kontiki/proto/clients/go/apiv1"
)

// A Key identifies an object within its type. It can also be the metadata of your own structs.
type Key struct {
	// Namespace is empty for a cluster-scoped object.
	Namespace string `json:"namespace,omitempty"`
	Name      string `json:"name,omitempty"`
}

func (k Key) String() string {
	if k.Namespace == "" {
		return k.Name
	}
	return k.Namespace + "/" + k.Name
}

// A Selection says what a list or a watch returns. The zero value selects all fields of all objects
// in all namespaces.
type Selection struct {
	Namespace     string
	LabelSelector string
	FieldSelector string
	// Fields is a field mask, with paths such as "status.phase".
	Fields []string
}

func keyOf(raw []byte) (Key, error) {
	var named struct{ Metadata Key }
	if err := json.Unmarshal(raw, &named); err != nil {
		return Key{}, fmt.Errorf("invalid object metadata: %w", err)
	}
	return named.Metadata, nil
}

func decode[T any](object *apiv1.Object) (*T, error) {
	decoded := new(T)
	err := newDecoder(object.GetRaw()).Decode(decoded)
	if err == nil {
		return decoded, nil
	}
	key, keyErr := keyOf(object.GetRaw())
	if keyErr != nil {
		return nil, keyErr
	}
	return nil, fmt.Errorf("cannot decode %s %v as %T: %w", object.Kind, key, *decoded, err)
}

// newDecoder keeps untyped numbers as json.Number, because a float64 would round large integers.
func newDecoder(raw []byte) *json.Decoder {
	decoder := json.NewDecoder(bytes.NewReader(raw))
	decoder.UseNumber()
	return decoder
}

// convert copies a value to another type through its JSON.
func convert(from, to any) error {
	raw, err := json.Marshal(from)
	if err != nil {
		return err
	}
	return json.Unmarshal(raw, to)
}
