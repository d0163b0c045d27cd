//! Stored responses for later requests: `previous_response_id` refers to conversations, `item_reference` to items of
//! their answers. They are kept in memory, bounded, for an episode or for a key.

use super::response::Shape;
use crate::answer::CompletionReader;
use crate::episode::Episode;
use crate::gateway::Inner;
use crate::request::{Message, MessageCall, Role, parse_arguments};
use serde_json::Value;
use starling_protocol::Hash;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// Most stored conversations, however short.
const RESPONSES_MAX: usize = 4096;

type Key = (Hash, String);

/// The newest conversations, up to a number of bytes. The newest one is kept whatever its length.
#[derive(Debug, Default)]
pub(crate) struct ResponseStore {
    by_id: HashMap<Key, StoredResponses>,
    /// Items of the stored answers, in the form that callers got.
    items: HashMap<Key, Value>,
    oldest_first: VecDeque<Key>,
    len_bytes: usize,
}

#[derive(Debug)]
struct StoredResponses {
    messages: Arc<Vec<Message<'static>>>,
    /// Ids of its answer's items.
    items: Vec<String>,
    len_bytes: usize,
}

impl ResponseStore {
    fn get(&self, key: &Key) -> Option<Arc<Vec<Message<'static>>>> {
        self.by_id.get(key).map(|kept| Arc::clone(&kept.messages))
    }

    /// Stores a conversation, with the items of the answer at its end.
    fn put(&mut self, key: Key, messages: Vec<Message<'static>>, answer: Vec<Value>, len_bytes_max: usize) {
        let len_bytes =
            messages.iter().map(len_bytes).sum::<usize>() + answer.iter().map(item_len_bytes).sum::<usize>();
        self.len_bytes += len_bytes;
        self.oldest_first.push_back(key.clone());
        let mut items = Vec::with_capacity(answer.len());
        for item in answer {
            let Some(id) = item["id"].as_str().map(str::to_owned) else { continue };
            self.items.insert((key.0, id.clone()), item);
            items.push(id);
        }
        self.by_id.insert(key, StoredResponses { messages: Arc::new(messages), items, len_bytes });
        while self.by_id.len() > 1 && (self.len_bytes > len_bytes_max || self.by_id.len() > RESPONSES_MAX) {
            let Some(oldest) = self.oldest_first.pop_front() else { break };
            let Some(kept) = self.by_id.remove(&oldest) else { continue };
            self.len_bytes -= kept.len_bytes;
            for id in kept.items {
                self.items.remove(&(oldest.0, id));
            }
        }
    }
}

/// Approximate memory of an item.
fn item_len_bytes(item: &Value) -> usize {
    item.to_string().len() + 512
}

/// Approximate memory of a message.
fn len_bytes(message: &Message<'_>) -> usize {
    let call = |c: &MessageCall<'_>| c.name.len() + c.arguments.to_string().len() + 128;
    let calls: usize = message.calls.iter().map(call).sum();
    let images: usize = message.images.iter().flat_map(|image| &image.file).map(|file| file.bytes().len()).sum();
    images + message.text.len() + message.reasoning.as_ref().map_or(0, |r| r.len()) + calls + 128
}

/// The responses that a caller can refer to: those of its episode, or those that came with the same key outside an
/// episode.
pub(super) enum Shelf {
    Episode(Arc<Inner>, Arc<Episode>),
    Open(Arc<Inner>, Hash),
}

impl Shelf {
    /// The conversation that ended with this response.
    pub(super) fn get(&self, id: &str) -> Option<Arc<Vec<Message<'static>>>> {
        self.look(id, ResponseStore::get)
    }

    /// An item of a stored answer.
    pub(super) fn item(&self, id: &str) -> Option<Value> {
        self.look(id, |store, key| store.items.get(key).cloned())
    }

    fn look<T>(&self, id: &str, look: impl FnOnce(&ResponseStore, &Key) -> Option<T>) -> Option<T> {
        match self {
            Self::Episode(_, episode) => look(&episode.state().responses, &(Hash::default(), id.to_owned())),
            Self::Open(inner, scope) => {
                let store = inner.responses.lock();
                look(&store, &(*scope, id.to_owned()))
            }
        }
    }

    fn put(&self, id: String, messages: Vec<Message<'static>>, answer: Vec<Value>) {
        match self {
            Self::Episode(inner, episode) => {
                let max = inner.config.responses_len_bytes_max;
                episode.state().responses.put((Hash::default(), id), messages, answer, max);
            }
            Self::Open(inner, scope) => {
                let mut store = inner.responses.lock();
                store.put((*scope, id), messages, answer, inner.config.responses_len_bytes_max);
            }
        }
    }
}

/// The part of a request that is needed once its answer is complete.
pub(super) struct After {
    pub(super) shelf: Shelf,
    /// The conversation without instructions; `None` if it is not to be stored.
    pub(super) conversation: Option<Vec<Message<'static>>>,
    pub(super) id: String,
}

impl After {
    /// Stores the conversation with its answer, and the answer's items in the form of `shape`.
    pub(super) fn keep(self, answer: &CompletionReader, shape: &Shape) {
        let Some(mut messages) = self.conversation else { return };
        let calls = answer.calls().map(|call| MessageCall {
            id: Some(call.id.clone().into()),
            name: call.name.clone().into(),
            arguments: parse_arguments(&call.arguments),
        });
        let calls = calls.collect();
        let reasoning = Some(answer.reasoning()).filter(|r| !r.is_empty()).map(|r| r.to_owned().into());
        messages.push(Message { calls, reasoning, ..Message::new(Role::Assistant, answer.text().into_owned()) });
        self.shelf.put(self.id, messages, shape.output(answer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn key(name: &str) -> Key {
        (Hash::default(), name.to_owned())
    }

    #[test]
    fn the_oldest_conversations_make_room_and_the_newest_always_stays() {
        let mut store = ResponseStore::default();
        let one = |text: String| vec![Message::new(Role::User, text)];
        for i in 0..10 {
            store.put(key(&i.to_string()), one("x".repeat(100)), vec![], 1000);
        }
        let kept: Vec<bool> = (0..10).map(|i| store.get(&key(&i.to_string())).is_some()).collect();
        // Each takes 100 bytes and 128 for the message, so four fit into 1000.
        assert_eq!(kept, [false, false, false, false, false, false, true, true, true, true]);
        assert_eq!(store.len_bytes, 4 * 228);
        let item = json!({ "id": "msg_1", "type": "message" });
        store.put(key("long"), one("x".repeat(5000)), vec![item], 1000);
        assert!(store.items.contains_key(&key("msg_1")));
        assert!(store.get(&key("long")).is_some() && store.get(&key("9")).is_none());
        assert_eq!((store.by_id.len(), store.oldest_first.len()), (1, 1));
        assert!(store.get(&(Hash::of(b"another"), "long".to_owned())).is_none());
        store.put(key("next"), one(String::new()), vec![], 1000);
        assert!(store.items.is_empty(), "items go with their conversation");
    }
}
