// Increments a counter exactly COUNT times, even if nodes fail in the meantime.
//
//	coterie keyspace create counters --mode strong
//	go run counter.go COUNT NODE...
package main

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"time"
)

var client = http.Client{Timeout: 5 * time.Second}

// newKey returns a UUIDv7: the time in milliseconds, followed by random bits.
func newKey() string {
	random := make([]byte, 10)
	if _, err := rand.Read(random); err != nil {
		log.Fatal(err)
	}
	random[0] = random[0]&0x0f | 0x70 // version
	random[2] = random[2]&0x3f | 0x80 // variant
	now := time.Now().UnixMilli()
	return fmt.Sprintf("%08x-%04x-%x-%x-%x", now>>16, now&0xffff, random[:2], random[2:4], random[4:])
}

// post makes one attempt. After an error, retry reports whether another one may succeed.
func post(url, key string) (value string, retry bool, err error) {
	request, err := http.NewRequest(http.MethodPost, url, nil)
	if err != nil {
		return "", false, err
	}
	request.Header.Set("Idempotency-Key", key)
	response, err := client.Do(request)
	if err != nil {
		return "", true, err
	}
	defer response.Body.Close()
	var body struct{ Value, Code, Error string }
	if err := json.NewDecoder(response.Body).Decode(&body); err != nil {
		return "", true, err
	}
	if status := response.StatusCode; status != http.StatusOK {
		retry = status >= 500 || status == 429 || body.Code == "transaction_conflict"
		return "", retry, fmt.Errorf("%s: %s", body.Code, body.Error)
	}
	return body.Value, false, nil
}

// write tries the nodes in turn for up to a minute. All attempts have the same key.
func write(nodes []string, path string) (string, error) {
	key := newKey()
	deadline := time.Now().Add(time.Minute)
	for attempt := 0; ; attempt++ {
		value, retry, err := post("http://"+nodes[attempt%len(nodes)]+path, key)
		if !retry || time.Now().After(deadline) {
			return value, err
		}
		time.Sleep(time.Duration(attempt) * 50 * time.Millisecond)
	}
}

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: counter COUNT NODE...")
	}
	count, err := strconv.Atoi(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for i := 0; i < count; i++ {
		total, err := write(os.Args[2:], "/v1/kv/counters/visits?op=increment")
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(total)
	}
}
