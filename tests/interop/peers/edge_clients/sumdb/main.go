// Checks a file of an audit log with the packages behind Go's checksum database.
//
// Usage: sumdb LOG CHECKPOINT VERIFIER-KEY
package main

import (
	"bytes"
	"fmt"
	"log"
	"os"

	"golang.org/x/mod/sumdb/note"
	"golang.org/x/mod/sumdb/tlog"
)

func main() {
	log.SetFlags(0)
	lines, err := os.ReadFile(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	size, root, err := open(os.Args[2], os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	found, err := treeOf(bytes.Split(lines, []byte("\n")), size)
	if err != nil {
		log.Fatal(err)
	}
	if found.String() != root {
		log.Fatal("the log was changed")
	}
	fmt.Println(size, "lines are as they were written")
}

// open verifies a checkpoint's signature, and returns its tree size and root hash.
func open(path, key string) (size int64, root string, err error) {
	signed, err := os.ReadFile(path)
	if err != nil {
		return 0, "", err
	}
	verifier, err := note.NewVerifier(key)
	if err != nil {
		return 0, "", err
	}
	opened, err := note.Open(signed, note.VerifierList(verifier))
	if err != nil {
		return 0, "", err
	}
	var origin string
	_, err = fmt.Sscanf(opened.Text, "%s\n%d\n%s\n", &origin, &size, &root)
	return size, root, err
}

func treeOf(lines [][]byte, size int64) (tlog.Hash, error) {
	var stored []tlog.Hash
	reader := tlog.HashReaderFunc(func(indexes []int64) ([]tlog.Hash, error) {
		var found []tlog.Hash
		for _, index := range indexes {
			found = append(found, stored[index])
		}
		return found, nil
	})
	if int64(len(lines)) <= size {
		return tlog.Hash{}, fmt.Errorf("of %d lines %d are there", size, len(lines)-1)
	}
	for number, line := range lines[:size] {
		hashes, err := tlog.StoredHashes(int64(number), line, reader)
		if err != nil {
			return tlog.Hash{}, err
		}
		stored = append(stored, hashes...)
	}
	return tlog.TreeHash(size, reader)
}
