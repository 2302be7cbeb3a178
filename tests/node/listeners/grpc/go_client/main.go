// A client written from the comments in client.proto alone. Usage: go_client ADDRESS TOPIC PARTITIONS
//
// It sends one keyed batch per codec, then prints every record of the topic as "partition key size".
package main

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/klauspost/compress/snappy"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	pb "quorumlog/v1"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func murmur2(key []byte) uint32 {
	const m = 0x5bd1e995
	hash := 0x9747b28c ^ uint32(len(key))
	for ; len(key) >= 4; key = key[4:] {
		word := binary.LittleEndian.Uint32(key) * m
		hash = hash*m ^ (word^word>>24)*m
	}
	if len(key) > 0 {
		var rest [4]byte
		copy(rest[:], key)
		hash = (hash ^ binary.LittleEndian.Uint32(rest[:])) * m
	}
	hash = (hash ^ hash>>13) * m
	return hash ^ hash>>15
}

func compress(codec pb.Compression, data []byte) []byte {
	var out bytes.Buffer
	var writer io.WriteCloser
	switch codec {
	case pb.Compression_NONE:
		return data
	case pb.Compression_SNAPPY:
		return snappy.Encode(nil, data)
	case pb.Compression_GZIP:
		writer = gzip.NewWriter(&out)
	case pb.Compression_LZ4:
		writer = lz4.NewWriter(&out)
	case pb.Compression_ZSTD:
		writer = must(zstd.NewWriter(&out))
	}
	must(writer.Write(data))
	must(0, writer.Close())
	return out.Bytes()
}

func checksum(b *pb.RecordBatch) uint32 {
	crc := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	for _, field := range []any{
		uint8(1), uint8(b.Format), uint16(b.Flags), uint8(b.Compression), b.Count, b.LastOffsetDelta,
		b.FirstTimestampMs, b.MaxTimestampMs, b.ProducerId, b.ProducerEpoch, b.BaseSequence, b.Payload,
	} {
		must(0, binary.Write(crc, binary.BigEndian, field))
	}
	return crc.Sum32()
}

func main() {
	topic, partitions := os.Args[2], uint32(must(strconv.Atoi(os.Args[3])))
	client := pb.NewLogClient(must(grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))))
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	for codec := pb.Compression_NONE; codec <= pb.Compression_ZSTD; codec++ {
		key, now := []byte(codec.String()), time.Now().UnixMilli()
		columns := must(proto.Marshal(&pb.Columns{Keys: [][]byte{key}, Values: [][]byte{bytes.Repeat(key, 100)}}))
		batch := &pb.RecordBatch{
			Format: pb.BatchFormat_COLUMNS, Compression: codec, Count: 1,
			FirstTimestampMs: now, MaxTimestampMs: now, Payload: compress(codec, columns),
		}
		batch.Crc = new(checksum(batch))
		request := &pb.ProduceRequest{Batches: []*pb.PartitionBatch{{
			Topic: topic, Partition: (murmur2(key) & 0x7fffffff) % partitions, Data: &pb.PartitionBatch_Batch{Batch: batch},
		}}}
		if failure := must(client.ProduceOnce(ctx, request)).Results[0].Error; failure != nil {
			log.Fatal(failure)
		}
	}

	for partition := range partitions {
		position := &pb.FetchPartition{Topic: topic, Partition: partition}
		request := &pb.FetchRequest{Partitions: []*pb.FetchPartition{position}, Format: pb.FetchFormat_ROWS}
		for more := true; more; {
			fetched := must(client.Fetch(ctx, request)).Partitions[0]
			if fetched.Error != nil {
				log.Fatal(fetched.Error)
			}
			for _, row := range fetched.Rows.GetRecords() {
				fmt.Println(partition, string(row.Key), len(row.Value))
				position.Offset = row.Offset + 1
			}
			more = position.Offset < fetched.HighWatermark
		}
	}
}
