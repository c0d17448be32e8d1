"""The trial `judged_requests`, and the applications that it starts."""
