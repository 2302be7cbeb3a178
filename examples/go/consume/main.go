// Prints its share of a topic as a member of a group, or without a group the jobs of a work queue.
// Usage: consume ADDRESS TOPIC [GROUP]
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"example/connect"
	pb "example/gen"
)

// A message may come again after a failure, so handling it must be safe to repeat.
func handle(message *pb.Message) error {
	_, err := fmt.Printf("%s %s\n", message.Key, message.Value)
	return err
}

// consume reads one stream to its end. Once `running` is done, it asks the node to end the stream.
func consume(running context.Context, client pb.MessagingServiceClient, topic, group string) error {
	stream, err := client.Consume(context.Background())
	if err != nil {
		return err
	}
	var sending sync.Mutex // two goroutines send, and gRPC allows one at a time
	var ended atomic.Bool  // a send has failed, so the stream is over
	send := func(request *pb.ConsumeRequest) {
		sending.Lock()
		defer sending.Unlock()
		ended.Store(stream.Send(request) != nil) // Recv will return the cause
	}
	send(&pb.ConsumeRequest{Topic: topic, Group: group, Lists: true, UseLease: true})
	go func() {
		for ; !ended.Load(); time.Sleep(time.Second) {
			send(&pb.ConsumeRequest{Stop: running.Err() != nil}) // any request renews the lease
		}
	}()
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		settled := &pb.ConsumeRequest{}
		for _, delivery := range response.Deliveries {
			if ended.Load() {
				break // other members get these messages now
			} else if err := handle(delivery.Message); err != nil {
				log.Print(err)
				settled.Retry = append(settled.Retry, delivery.AckId)
			} else {
				settled.Ack = append(settled.Ack, delivery.AckId)
			}
		}
		send(settled)
	}
}

func main() {
	flag.Parse()
	if flag.NArg() < 2 || flag.NArg() > 3 {
		log.Fatal("usage: consume ADDRESS TOPIC [GROUP]")
	}
	client := connect.To(flag.Arg(0))
	running, restoreSignals := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	context.AfterFunc(running, restoreSignals) // a second signal ends the program at once
	for ; running.Err() == nil; time.Sleep(time.Second) {
		err := consume(running, client, flag.Arg(1), flag.Arg(2))
		// A gRPC load balancer resets the streams of a node that has died, which gives one of the last two codes.
		if code := status.Code(err); code == codes.Unavailable || code == codes.Canceled || code == codes.Internal {
			log.Print("the stream has ended: ", err)
		} else if running.Err() == nil {
			log.Fatal(err)
		}
	}
}
