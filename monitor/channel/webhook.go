package channel

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"github.com/understudy-ha/understudy/cluster/alert"
	"github.com/understudy-ha/understudy/node/config"
)

// webhook posts each incident as a Standard Webhook; see https://www.standardwebhooks.com.
type webhook config.Webhook

// poster follows no redirect, because that would turn the POST into a GET and lose the message.
var poster = &http.Client{
	Transport:     newTransport(),
	Timeout:       answerTimeout,
	CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
}

// refusals are the answers that a message's size or content can cause. A web application firewall
// answers 403 or 406, and the application can choose the names that an alarm quotes.
var refusals = []int{http.StatusBadRequest, http.StatusForbidden, http.StatusNotAcceptable,
	http.StatusRequestEntityTooLarge, http.StatusUnprocessableEntity}

func newTransport() *http.Transport {
	t := http.DefaultTransport.(*http.Transport).Clone()
	t.DisableKeepAlives = true // with HTTP/2, each retry would use the same dead connection
	t.DialContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, connectTimeout)
		defer cancel()
		return dial(ctx, network, address)
	}
	return t
}

func (w webhook) send(ctx context.Context, m alert.Message) error {
	body, err := json.Marshal(map[string]any{
		"type": "understudy.incident", "timestamp": m.At, "data": m,
		"text": m.Subject() + "\n\n" + m.Text(time.Local), // what Slack and Mattermost show
	})
	if err != nil {
		return err
	}
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, w.URL, bytes.NewReader(body))
	if err != nil {
		return withoutURL(err)
	}
	if err := w.sign(request.Header, m.ID, body); err != nil {
		return err
	}
	response, err := poster.Do(request)
	if err != nil {
		return withoutURL(err)
	}
	defer response.Body.Close()
	switch code := response.StatusCode; {
	case slices.Contains(refusals, code):
		return fmt.Errorf("%w: the server answers %s", errRefused, response.Status)
	case code/100 != 2:
		return fmt.Errorf("the server answers %s", response.Status)
	}
	return nil
}

func (w webhook) sign(header http.Header, id string, body []byte) error {
	now := time.Now()
	header.Set("Content-Type", "application/json")
	header.Set(standardwebhooks.HeaderWebhookID, id)
	header.Set(standardwebhooks.HeaderWebhookTimestamp, strconv.FormatInt(now.Unix(), 10))
	if w.SecretFile == "" {
		return nil
	}
	secret, err := readSecret(w.SecretFile)
	if err != nil {
		return err
	}
	signer, err := standardwebhooks.NewWebhook(secret)
	if err != nil {
		return fmt.Errorf("%s must hold whsec_ and a secret in base64", w.SecretFile)
	}
	signature, err := signer.Sign(id, now, body)
	header.Set(standardwebhooks.HeaderWebhookSignature, signature)
	return err
}

// withoutURL removes the URL from an error. For many services it is the secret.
func withoutURL(err error) error {
	if u, ok := errors.AsType[*url.Error](err); ok {
		return u.Err
	}
	return err
}
