CREATE USER mail PASSWORD 'lookup';
CREATE USER webmail PASSWORD 'webmail';
CREATE DATABASE mail;
CREATE DATABASE webmail OWNER webmail;

\connect mail
CREATE TABLE users (email text PRIMARY KEY, domain text, name text, password text);
CREATE TABLE aliases (source text, destination text);
GRANT SELECT ON users, aliases TO mail;
INSERT INTO users VALUES
    ('alice@example.test', 'example.test', 'alice', '{PLAIN}secret'),
    ('bob@example.test', 'example.test', 'bob', '{PLAIN}secret'),
    ('alice@other.test', 'other.test', 'alice', '{PLAIN}secret');
INSERT INTO aliases VALUES ('postmaster@example.test', 'alice@example.test');

\connect webmail
SET ROLE webmail;
CREATE TABLE contacts (id serial PRIMARY KEY, owner text NOT NULL, name text, email text);
CREATE TABLE preferences (owner text PRIMARY KEY, language text, signature text);
INSERT INTO contacts (owner, name, email) VALUES ('alice@example.test', 'A friend', 'friend@client.lab');
INSERT INTO preferences VALUES ('alice@example.test', 'en', 'Alice');
